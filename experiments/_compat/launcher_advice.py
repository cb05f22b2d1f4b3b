"""Keeps the callback with which release 0.5.0 printed advice on using all cores. Sweeps now use them by default."""

from hydra.experimental.callback import Callback


class LauncherAdvice(Callback):
    """Does nothing. Stored configs name it, and so do commands with `~hydra.callbacks.launcher_advice`."""
