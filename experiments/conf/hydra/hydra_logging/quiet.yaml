# Hides Hydra's routine log messages, because the run prints its own progress.
version: 1
root:
  level: WARNING
disable_existing_loggers: false
