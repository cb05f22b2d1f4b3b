# All samples are dealt anew in each epoch, as in a data centre.
_target_: experiments.data.partition.reshuffled
_partial_: true
