# Any CSV or Parquet file: gossip-sgd train task=csv task.path=data.csv task.target=label
defaults:
  - model: mlp
  - _self_
_target_: experiments.data.tasks.table.csv
path: ???
target: ???     # the column to be predicted
kind: auto      # classification, regression
test: 0.2       # the share of rows in the test set, or the column that marks the test rows
drop: []        # columns that the model must not see
separator: null  # null: found from the file; or comma, semicolon, tab, space
decimal: null    # or point, comma
header: null     # or true, false
encoding: null   # or a name such as cp1251
split_seed: 0
n: ${n}
partition: ${partition}
batch: ${batch}
seed: ${seed}
dtype: ${dtype}
device: ${device}
