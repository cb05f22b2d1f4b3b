"""A Llama (Touvron et al. 2023, arXiv 2302.13971) of any size with random weights, from transformers."""

import math

import torch
from torch import nn

from experiments.data.models.libraries import import_transformers


def llama(
    context: int,
    vocabulary: int,
    layers: int = 4,
    width: int = 128,
    heads: int = 4,
    kv_heads: int | None = None,
    ffn_width: int | None = None,
    tied: bool = True,
) -> nn.Module:
    """Build a `transformers.LlamaForCausalLM` with random weights. It maps (b, t) tokens to `logits` (b, t, vocabulary).

    With as many `kv_heads` as `heads` and tied embeddings it has V d + L (4 d² + 3 d f + 2 d) + d parameters. Weights are normal
    with standard deviation 0.02, divided by √(2 L) for the layers that write to the residual stream, as in GPT-2.

    Args:
        vocabulary, layers, width: the vocabulary size V, the number of layers L and the hidden size d.
        kv_heads: the number of key and value heads, for grouped-query attention; by default `heads`.
        ffn_width: f, the hidden size of the feed-forward layers; by default 8 d / 3, rounded up to a multiple of 64.
        tied: whether the output layer shares its weights with the embedding.
    """
    kv_heads = heads if kv_heads is None else kv_heads
    ffn_width = 64 * math.ceil(width / 24) if ffn_width is None else ffn_width
    if min(layers, width, heads, kv_heads, ffn_width) < 1 or width % (2 * heads) or heads % kv_heads:
        raise ValueError(
            f"Llama sizes must be >= 1, width must be divisible by 2 * heads, and heads by kv_heads. Got layers = {layers}, "
            f"width = {width}, heads = {heads}, kv_heads = {kv_heads}, ffn_width = {ffn_width}."
        )
    library = import_transformers()
    config = library.LlamaConfig(
        vocab_size=vocabulary,
        max_position_embeddings=context,
        num_hidden_layers=layers,
        hidden_size=width,
        num_attention_heads=heads,
        num_key_value_heads=kv_heads,
        intermediate_size=ffn_width,
        tie_word_embeddings=tied,
        rms_norm_eps=1e-5,
        bos_token_id=None,
        eos_token_id=None,
        use_cache=False,
    )
    model = library.LlamaForCausalLM(config)
    with torch.no_grad():
        for layer in model.model.layers:
            for projection in (layer.self_attn.o_proj, layer.mlp.down_proj):
                projection.weight.div_(math.sqrt(2 * layers))
    return model.train()
