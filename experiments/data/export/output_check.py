"""Compares the outputs of an exported model of transformers with those of the trained model."""

from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor, nn

from gossip.oracle.calls import logits


class OutputCheck:
    """Records a trained model's outputs for one random input, to compare exports with. The model may be changed afterwards.

    Args:
        like: a model of transformers that takes the same inputs.
        tolerance: the largest allowed difference, as a fraction of max(1, largest absolute output).
        image_size: the height and width of the run's images, if they are known.
    """

    def __init__(
        self, trained: nn.Module, like: Any, tolerance: float, image_size: Sequence[int] | None = None
    ) -> None:
        self._name = like.main_input_name
        self._inputs = _draw_inputs(like, image_size)
        self._decoder_inputs = None
        if getattr(like.config, "is_encoder_decoder", False):
            is_text = not self._inputs.is_floating_point()
            self._decoder_inputs = self._inputs if is_text else torch.zeros(1, 2, dtype=torch.int64)
        self._expected = self._run(trained)
        self._tolerance = tolerance * max(1.0, float(self._expected.nan_to_num(0.0, 0.0, 0.0).abs().max()))

    def passes(self, loaded: Any, tokenizer: Any = None) -> bool:
        """Return whether `loaded` reproduces the recorded outputs.

        A text generation model also gets the attention mask and token type ids, if its tokenizer returns them.
        """
        extra_inputs = {}
        if tokenizer is not None and not self._inputs.is_floating_point() and loaded.can_generate():
            constants = {"attention_mask": 1, "token_type_ids": 0}  # for a single text without padding
            returned = constants.keys() & tokenizer("a").keys()
            extra_inputs = {key: torch.full_like(self._inputs, constants[key]) for key in returned}
        outputs = self._run(loaded, **extra_inputs)
        if outputs.shape != self._expected.shape:
            return False
        return torch.allclose(outputs, self._expected, 0.0, self._tolerance, equal_nan=True)

    @torch.no_grad()
    def _run(self, model: nn.Module, **keywords: Any) -> Tensor:
        if self._decoder_inputs is not None:
            keywords["decoder_input_ids"] = self._decoder_inputs
        if self._inputs.is_floating_point():
            # The image goes by keyword, because a hook would reshape a positional one to the task's size.
            keywords[self._name] = self._inputs.to(next(model.parameters()).dtype)
            outputs = model.eval()(**keywords)
        else:
            outputs = model.eval()(self._inputs, **keywords)
        scores = logits(outputs)
        return (scores if isinstance(scores, Tensor) else scores[0]).double()


def _draw_inputs(model: Any, image_size: Sequence[int] | None) -> Tensor:
    generator = torch.Generator().manual_seed(0)
    config = model.config
    if model.main_input_name == "pixel_values":
        size = image_size or getattr(config, "image_size", 64)
        if isinstance(size, int):
            size = (size, size)
        shape = (1, getattr(config, "num_channels", 3), *size)
        return torch.randn(shape, generator=generator)
    if model.main_input_name == "input_values":  # a waveform
        return torch.randn(1, 4000, generator=generator)
    if model.main_input_name == "input_features" and hasattr(config, "num_mel_bins"):  # Whisper takes one length only
        return torch.randn(1, config.num_mel_bins, 2 * config.max_source_positions, generator=generator)
    length = min(8, getattr(config, "max_position_embeddings", None) or 8)
    if length <= 0:
        length = 8
    vocabulary = len(model.get_input_embeddings().weight)
    tokens = torch.randint(vocabulary, (1, length), generator=generator)
    end = getattr(config, "eos_token_id", None)
    if isinstance(end, int) and 0 <= end < vocabulary:
        tokens[0, -1] = end  # the classifiers of T5 and BART read their output there
    return tokens
