_target_: gossip.work.Trace
path: ???  # a file of step times in seconds, with a row per step and a column per worker
separator: null  # null: found from the file; or comma, semicolon, tab, space
decimal: null    # or point, comma
header: null     # or true, false
encoding: null   # or a name such as cp1251
