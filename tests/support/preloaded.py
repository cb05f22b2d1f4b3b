"""The modules that the fork server imports."""

# All processes that tests start have these modules. The import of sklearn takes seconds, and so does that of torch._dynamo, which
# torch.optim needs for the first optimizer.
PRELOADED = ["torch", "torch._dynamo", "torch.distributed", "gossip", "gossip.checkpoint", "pytest", "hypothesis"]
PRELOADED += ["experiments.runners.trainer", "sklearn.datasets", "sklearn.model_selection"]
# Unpickling a function imports its test file with the helpers.
PRELOADED += ["tests.support", "tests.support.variants"]
