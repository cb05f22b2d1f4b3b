# Workers are neighbours where edges run between their parts of a graph: task=cora, citeseer, karate
_target_: experiments.data.tasks.named_graphs.quotient
data: ${oc.select:task.data,null}  # the graph data set; by default, that of the task
split_by: ${oc.select:task.split_by,spectral}  # how its nodes are split; by default, as in the task
partition: ${oc.select:partition,null}  # for split_by=partition
seed: ${oc.select:task.seed,0}  # of the split
n: ${n}
