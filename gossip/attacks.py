"""Attacks of Byzantine workers, and what each of them sends.

- `SignFlip`: the message with the opposite sign.
- `LabelFlip`: an honest message, after training on wrong labels.
- `Noise`: the message plus Gaussian noise.
- `InnerProduct`: a negative multiple of the honest mean.
- `ALittleIsEnough`: the honest mean minus some standard deviations.
- `Dissensus`: a message that cancels the target's gossip update.
- `Mimic`: the message of one honest worker.

For an attack of your own, subclass `Attack`. These classes are defined in `gossip.byzantine.attacks`.
"""

from gossip.byzantine.attacks import *  # noqa: F403
