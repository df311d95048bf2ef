"""Downloads a small chat model and an embedding model, and writes them as llama.cpp reads them.

::

    python to_gguf.py FOLDER        writes FOLDER/chat/model.gguf and FOLDER/embed/model.gguf

The converter of llama.cpp knows all architectures, but needs PyTorch. This one knows these two.
"""

import json
import sys
from pathlib import Path

import gguf
import numpy as np
import safetensors
from huggingface_hub import hf_hub_download

CHAT = "HuggingFaceTB/SmolLM2-135M-Instruct"
EMBED = "sentence-transformers/all-MiniLM-L6-v2"


def read(model, file):
    return Path(hf_hub_download(model, file)).read_bytes()


def weights(model):
    """Yield the names and the arrays of a model's floating-point tensors."""
    for name, tensor in sorted(safetensors.deserialize(read(model, "model.safetensors"))):
        if tensor["dtype"] == "BF16":  # the upper half of a float32
            bits = np.frombuffer(tensor["data"], np.uint16).astype(np.uint32) << 16
            yield name, bits.view(np.float32).reshape(tensor["shape"])
        elif tensor["dtype"] == "F32":
            yield name, np.frombuffer(tensor["data"], np.float32).reshape(tensor["shape"])


def vocabulary(tokenizer):
    """Return the tokens in the order of their numbers, and the type of each."""
    numbers = tokenizer["model"]["vocab"]
    added = {token["content"] for token in tokenizer["added_tokens"]}
    tokens = sorted(numbers, key=numbers.get)
    kinds = gguf.TokenType
    return tokens, [kinds.CONTROL if token in added else kinds.NORMAL for token in tokens]


def describe_chat(writer, config, tokenizer):
    """Add what a Llama has of its own, and yield its tensors."""
    heads = {"q_proj": config["num_attention_heads"], "k_proj": config["num_key_value_heads"]}
    writer.add_head_count_kv(heads["k_proj"])
    writer.add_rope_freq_base(config["rope_theta"])
    writer.add_layer_norm_rms_eps(config["rms_norm_eps"])
    tokens, types = vocabulary(tokenizer)
    writer.add_tokenizer_model("gpt2")
    writer.add_tokenizer_pre("smollm")
    writer.add_token_list(tokens)
    writer.add_token_types(types)
    merges = tokenizer["model"]["merges"]
    writer.add_token_merges([pair if isinstance(pair, str) else " ".join(pair) for pair in merges])
    writer.add_bos_token_id(config["bos_token_id"])
    writer.add_eos_token_id(config["eos_token_id"])
    writer.add_add_bos_token(False)
    writer.add_chat_template(json.loads(read(CHAT, "tokenizer_config.json"))["chat_template"])
    for name, array in weights(CHAT):
        shape = array.shape
        if count := heads.get(name.split(".")[-2]):  # llama.cpp rotates neighbours, not halves
            yield name, array.reshape(count, 2, -1, shape[1]).swapaxes(1, 2).reshape(shape)
        else:
            yield name, array


def describe_embed(writer, config, tokenizer):
    """Add what a BERT has of its own, and yield its tensors."""
    writer.add_layer_norm_eps(config["layer_norm_eps"])
    writer.add_causal_attention(False)
    writer.add_pooling_type(gguf.PoolingType.MEAN)
    tokens, types = vocabulary(tokenizer)
    writer.add_tokenizer_model("bert")
    writer.add_token_type_count(config["type_vocab_size"])
    writer.add_token_list(  # llama.cpp marks the beginning of a word, not its continuation
        [
            token if kind == gguf.TokenType.CONTROL else f"\u2581{token}".removeprefix("\u2581##")
            for token, kind in zip(tokens, types, strict=True)
        ]
    )
    writer.add_token_types(types)
    yield from (each for each in weights(EMBED) if not each[0].startswith("pooler."))


def convert(model, architecture, describe, folder):
    config, tokenizer = (json.loads(read(model, f)) for f in ("config.json", "tokenizer.json"))
    folder.mkdir(parents=True, exist_ok=True)
    writer = gguf.GGUFWriter(folder / "model.gguf", gguf.MODEL_ARCH_NAMES[architecture])
    writer.add_block_count(config["num_hidden_layers"])
    writer.add_context_length(config["max_position_embeddings"])
    writer.add_embedding_length(config["hidden_size"])
    writer.add_feed_forward_length(config["intermediate_size"])
    writer.add_head_count(config["num_attention_heads"])
    names = gguf.get_tensor_name_map(architecture, config["num_hidden_layers"])
    for name, array in describe(writer, config, tokenizer):
        is_halved = array.ndim == 2 and not name.startswith("embeddings.")
        writer.add_tensor(
            names.get_name(name, try_suffixes=(".weight", ".bias")),
            array.astype(np.float16) if is_halved else array,
        )
    writer.write_header_to_file()
    writer.write_kv_data_to_file()
    writer.write_tensors_to_file()
    writer.close()


if __name__ == "__main__":
    convert(CHAT, gguf.MODEL_ARCH.LLAMA, describe_chat, Path(sys.argv[1], "chat"))
    convert(EMBED, gguf.MODEL_ARCH.BERT, describe_embed, Path(sys.argv[1], "embed"))
