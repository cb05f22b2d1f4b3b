collect_ignore = ["__main__.py", "commands.py", "own.py", "relations.py"]  # a program, with slow imports
