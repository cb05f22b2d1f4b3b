"""The callback by which release 0.5.0 told a sweep how to use all cores. A sweep now uses them by default."""

from hydra.experimental.callback import Callback


class LauncherAdvice(Callback):
    """Does nothing. Stored configs name it, and so do commands with `~hydra.callbacks.launcher_advice`."""
