# An LSTM language model
_target_: experiments.data.models.lstm
_partial_: true
width: 200
layers: 2
dropout: 0.2
tied: true  # the output layer has the weights of the embedding
