#!/usr/bin/env python3
"""gguf.py DIR FILE: writes the GPT-2 model in DIR in version 3 of llama.cpp's format GGUF. Needs numpy and safetensors."""
import json
import pathlib
import re
import struct
import sys

import numpy
from safetensors.numpy import load_file

ALIGNMENT = 32
# The format's numbers for the types of values.
UINT32, FLOAT32, STRING, ARRAY = 4, 6, 8, 9
NAMES = {
    r"wte": "token_embd",
    r"wpe": "position_embd",
    r"ln_f": "output_norm",
    r"h\.(\d+)\.ln_1": r"blk.\1.attn_norm",
    r"h\.(\d+)\.attn\.c_attn": r"blk.\1.attn_qkv",
    r"h\.(\d+)\.attn\.c_proj": r"blk.\1.attn_output",
    r"h\.(\d+)\.ln_2": r"blk.\1.ffn_norm",
    r"h\.(\d+)\.mlp\.c_fc": r"blk.\1.ffn_up",
    r"h\.(\d+)\.mlp\.c_proj": r"blk.\1.ffn_down",
}


def text(value: str) -> bytes:
    return struct.pack("<Q", len(value.encode())) + value.encode()


def typed(value: int | float | str | list[str]) -> bytes:
    if isinstance(value, list):
        return struct.pack("<IIQ", ARRAY, STRING, len(value)) + b"".join(map(text, value))
    if isinstance(value, str):
        return struct.pack("<I", STRING) + text(value)
    return struct.pack("<II", UINT32, value) if isinstance(value, int) else struct.pack("<If", FLOAT32, value)


def padded(data: bytes) -> bytes:
    return data + bytes(-len(data) % ALIGNMENT)


def metadata(folder: pathlib.Path) -> dict[str, int | float | str | list[str]]:
    config = json.loads((folder / "config.json").read_bytes())
    ids = json.loads((folder / "vocab.json").read_bytes())
    _version, *merges = (folder / "merges.txt").read_text("utf-8").splitlines()
    return {
        "general.architecture": "gpt2",
        "gpt2.block_count": config["n_layer"],
        "gpt2.context_length": config["n_positions"],
        "gpt2.embedding_length": config["n_embd"],
        "gpt2.feed_forward_length": 4 * config["n_embd"],
        "gpt2.attention.head_count": config["n_head"],
        "gpt2.attention.layer_norm_epsilon": config["layer_norm_epsilon"],
        "tokenizer.ggml.model": "gpt2",
        "tokenizer.ggml.pre": "gpt-2",
        "tokenizer.ggml.tokens": sorted(ids, key=ids.get),
        "tokenizer.ggml.merges": merges,
        "tokenizer.ggml.bos_token_id": config["bos_token_id"],
        "tokenizer.ggml.eos_token_id": config["eos_token_id"],
    }


def tensors(folder: pathlib.Path) -> dict[str, numpy.ndarray]:
    found = {}
    for key, values in sorted(load_file(folder / "model.safetensors").items()):
        for pattern, name in NAMES.items():
            if match := re.fullmatch(rf"(?:transformer\.)?{pattern}\.(?P<role>weight|bias)", key):
                # The blocks are convolutions, whose matrices have the inputs as rows.
                values = values.T if name.startswith("blk") else values
                kind = "<f2" if values.ndim == 2 and pattern != "wpe" else "<f4"
                found[f"{match.expand(name)}.{match['role']}"] = numpy.ascontiguousarray(values, kind)
    return found


def main(folder: pathlib.Path, file: pathlib.Path) -> None:
    keys = metadata(folder)
    weights = tensors(folder)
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
