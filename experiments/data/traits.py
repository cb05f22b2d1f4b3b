"""The names that a task may list in `data_traits`. Records store them, see `experiments.record.provenance.data_traits`."""

MIXED_LABELS = "mixed_labels"  # the collate function hides the classes, as MixUp does
REORDERED_BATCHES = "reordered_batches"  # the collate function sorts or shuffles its batch
SPREAD_TEST_ROWS = "spread_test_rows"  # `hf` has taken its test rows from all parts of the data
DROPPED_UNLABELLED = "dropped_unlabelled"  # `hf` has dropped rows without a label
CHAT_TEMPLATE = "chat_template"  # the tokenizer's chat template does more than append each turn and its end token
NO_HEADER = "no_header"  # a table's first row is read as data, and a stored run may have taken it for a header
MISSING_TARGETS = "missing_targets"  # some of the targets by which the samples are partitioned are NaN
CACHED_GRAPH = "cached_graph"  # the model of a node task has a layer with cached=True
SELECTS_ON_TEST = "selects_on_test"  # a node task has val_ metrics, but searches choose by its test metrics
KNOWN_OPTIMUM = "known_optimum"  # a convex task or a `Problem`; these state no traits, so any stated ones rule it out
CUSTOM_LAYERS = "custom_layers"  # the model has closures, backward hooks or its own train()
_OWN_LOSS = "own_loss"  # the model's loss is picked from its outputs, or is not a plain mean of torch's
_LABEL_ARGUMENT = "label_argument"  # the model computes its loss from arguments that are not named as labels
_INDEXED_OUTPUTS = "indexed_outputs"  # a metric or loss runs on the logits, but is written for the whole output object
_AUXILIARY_HEAD = "auxiliary_head"  # the loss of another head comes before that of the logits, or reshapes its targets
_SUMMED_LOSS = "summed_loss"  # the loss is a sum, and is random or has outputs that cannot all be concatenated
_ENCODED_CLASSES = "encoded_classes"  # the partition reads one-hot rows, or two floats that their deciles would merge
_NOT_BINARY_LOGITS = "not_binary_logits"  # the accuracy is of probabilities or one-hot targets
_OF_TARGETS = (_ENCODED_CLASSES, _NOT_BINARY_LOGITS)
_OF_MODELS = (CUSTOM_LAYERS, _OWN_LOSS, _LABEL_ARGUMENT, _INDEXED_OUTPUTS, _AUXILIARY_HEAD, _SUMMED_LOSS)
PROBABILITIES = "probabilities"  # the model ends in a softmax, and has the default loss
CHANNELS_LAST = "channels_last"  # a built-in convolutional model moves the channels of its images to the front
TEST_COLUMNS = "test_columns"  # the test table has its columns in another order than the training table
TEST_FILES = "test_files"  # files among the training files are held out by their names
OTHER_CLASSES = "other_classes"  # the flipped labels do not count from 0
OF_TRAINING = (PROBABILITIES, CHANNELS_LAST, TEST_FILES, OTHER_CLASSES)  # they change the loss or the training samples
OF_INPUTS = (*OF_TRAINING, TEST_COLUMNS)
