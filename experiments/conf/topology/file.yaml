_target_: graphs.from_file
path: ???  # edge list, GraphML or another format that graphs.from_file reads
n: ${n}
directed: false
renumber: false  # true: number the file's ids from 0. This also happens if the file has exactly n ids
matrix: null     # whether a text file is an adjacency matrix; null: inferred from its shape
separator: null  # null: found from the file; or comma, semicolon, tab, space
decimal: null    # or point, comma
header: null     # or true, false
columns: null    # names for the columns, such as [source,target,weight]
threshold: 0.0   # edges whose weight is smaller in size are dropped, such as a solver's noise
key: null        # the name of the matrix in a .json, .npz or .pt file that holds several
encoding: null   # or a name such as cp1251
