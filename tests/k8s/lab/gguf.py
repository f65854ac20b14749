#!/usr/bin/env python3
"""gguf.py DIR FILE: writes the SmolLM2 model in DIR in version 3 of llama.cpp's format GGUF. Needs numpy and safetensors."""
import json
import pathlib
import re
import struct
import sys

import numpy
import safetensors

ALIGNMENT = 32
# The format's numbers for the types of values, and for the kinds of tokens.
UINT32, INT32, FLOAT32, STRING, ARRAY = 4, 5, 6, 8, 9
NORMAL, CONTROL = 1, 3
NAMES = {
    r"embed_tokens": "token_embd",
    r"norm": "output_norm",
    r"layers\.(\d+)\.input_layernorm": r"blk.\1.attn_norm",
    r"layers\.(\d+)\.self_attn\.([qkv])_proj": r"blk.\1.attn_\2",
    r"layers\.(\d+)\.self_attn\.o_proj": r"blk.\1.attn_output",
    r"layers\.(\d+)\.post_attention_layernorm": r"blk.\1.ffn_norm",
    r"layers\.(\d+)\.mlp\.(gate|up|down)_proj": r"blk.\1.ffn_\2",
}

Value = int | float | str | list[str] | list[int]


def text(value: str) -> bytes:
    return struct.pack("<Q", len(value.encode())) + value.encode()


def typed(value: Value) -> bytes:
    if isinstance(value, list) and isinstance(value[0], int):
        return struct.pack(f"<IIQ{len(value)}i", ARRAY, INT32, len(value), *value)
    if isinstance(value, list):
        return struct.pack("<IIQ", ARRAY, STRING, len(value)) + b"".join(map(text, value))
    if isinstance(value, str):
        return struct.pack("<I", STRING) + text(value)
    return struct.pack("<II", UINT32, value) if isinstance(value, int) else struct.pack("<If", FLOAT32, value)


def padded(data: bytes) -> bytes:
    return data + bytes(-len(data) % ALIGNMENT)


def metadata(folder: pathlib.Path) -> dict[str, Value]:
    config = json.loads((folder / "config.json").read_bytes())
    tokenizer = json.loads((folder / "tokenizer_config.json").read_bytes())
    ids = json.loads((folder / "vocab.json").read_bytes())
    tokens = sorted(ids, key=ids.get)
    _version, *merges = (folder / "merges.txt").read_text("utf-8").splitlines()
    return {
        "general.architecture": "llama",
        "llama.block_count": config["num_hidden_layers"],
        "llama.context_length": config["max_position_embeddings"],
        "llama.embedding_length": config["hidden_size"],
        "llama.feed_forward_length": config["intermediate_size"],
        "llama.attention.head_count": config["num_attention_heads"],
        "llama.attention.head_count_kv": config["num_key_value_heads"],
        "llama.attention.layer_norm_rms_epsilon": config["rms_norm_eps"],
        "llama.rope.freq_base": float(config["rope_theta"]),
        "tokenizer.chat_template": tokenizer["chat_template"],
        "tokenizer.ggml.model": "gpt2",
        "tokenizer.ggml.pre": "smollm",
        "tokenizer.ggml.tokens": tokens,
        "tokenizer.ggml.token_type": [CONTROL if str(ids[token]) in tokenizer["added_tokens_decoder"] else NORMAL for token in tokens],
        "tokenizer.ggml.merges": merges,
        "tokenizer.ggml.bos_token_id": config["bos_token_id"],
        "tokenizer.ggml.eos_token_id": config["eos_token_id"],
    }


def interleaved(rows: numpy.ndarray, head_size: int) -> numpy.ndarray:
    """The rotary embedding pairs a head's two halves in transformers, and neighbouring rows in llama.cpp."""
    halves = rows.reshape(-1, 2, head_size // 2, rows.shape[1])
    return halves.swapaxes(1, 2).reshape(rows.shape)


def tensors(folder: pathlib.Path, head_size: int) -> dict[str, numpy.ndarray]:
    found = {}
    for key, tensor in sorted(safetensors.deserialize((folder / "model.safetensors").read_bytes())):
        # numpy has no bfloat16, which is the upper half of a float32.
        widened = numpy.frombuffer(tensor["data"], "<u2").astype("<u4") << 16
        values = widened.view("<f4").reshape(tensor["shape"])
        for pattern, template in NAMES.items():
            if match := re.fullmatch(rf"model\.{pattern}\.weight", key):
                name = match.expand(template)
                if name.endswith(("attn_q", "attn_k")):
                    values = interleaved(values, head_size)
                found[f"{name}.weight"] = numpy.ascontiguousarray(values, "<f2" if values.ndim == 2 else "<f4")
    return found


def main(folder: pathlib.Path, file: pathlib.Path) -> None:
    keys = metadata(folder)
    weights = tensors(folder, keys["llama.embedding_length"] // keys["llama.attention.head_count"])
    head = b"GGUF" + struct.pack("<IQQ", 3, len(weights), len(keys))
    head += b"".join(text(key) + typed(value) for key, value in keys.items())
    bodies = []
    for name, values in weights.items():
        is_half = values.itemsize == 2
        head += text(name) + struct.pack(f"<I{values.ndim}QIQ", values.ndim, *reversed(values.shape), is_half, sum(map(len, bodies)))
        bodies.append(padded(values.tobytes()))
    with file.open("wb") as out:
        out.writelines([padded(head), *bodies])


main(*map(pathlib.Path, sys.argv[1:]))
