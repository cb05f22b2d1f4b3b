# All samples are reshuffled among the workers in each epoch, as in a data centre.
_target_: experiments.data.partition.reshuffled
_partial_: true
