"""`transformers serve` behind a gateway, with LangChain as the client."""

import sys
from pathlib import Path
from string import ascii_letters

import pytest

from kvstore.models import Registry
from tests.support.model_services import services

pytestmark = [pytest.mark.libraries, pytest.mark.filterwarnings("default")]

TEMPLATE = "{% for m in messages %}{{ m['content'] }}{% endfor %}"


def save_small_model(folder):
    """Save a model with random weights, which answers with one letter per token and never stops.

    An engine streams no text for an end token, or for bytes that are not valid UTF-8. So the model
    can generate neither: the end token is outside its vocabulary.
    """
    from tokenizers import Tokenizer, decoders, models
    from transformers import LlamaConfig, LlamaForCausalLM, PreTrainedTokenizerFast

    tokenizer = Tokenizer(models.BPE({c: n for n, c in enumerate(ascii_letters)}, []))
    tokenizer.decoder = decoders.Fuse()
    fast = PreTrainedTokenizerFast(tokenizer_object=tokenizer, eos_token="<end>")
    fast.chat_template = TEMPLATE
    fast.save_pretrained(folder)
    config = LlamaConfig(
        vocab_size=len(ascii_letters),
        hidden_size=16,
        intermediate_size=16,
        num_hidden_layers=1,
        num_attention_heads=2,
        eos_token_id=None,
        bos_token_id=None,
    )
    LlamaForCausalLM(config).save_pretrained(folder)


@pytest.mark.timeout(900)  # to import PyTorch takes minutes on a busy machine
def test_langchain_talks_to_transformers(db, cluster, tmp_path, monkeypatch):
    pytest.importorskip("torch")
    pytest.importorskip("transformers")
    langchain = pytest.importorskip("langchain_openai")
    monkeypatch.delenv("SSL_CERT_FILE", raising=False)  # the client refuses an empty one
    save_small_model(tmp_path / "model")
    registry = Registry(db)
    registry.promote("small", registry.publish("small", tmp_path / "model").number)
    program = str(Path(sys.executable).with_name("transformers"))
    engine = (program, "serve", "{model}", "--host", "127.0.0.1", "--port", "{port}")
    with services(cluster.url, tmp_path) as run:
        run.replica("small", engine=engine, timeout_s=600)
        url = f"{run.gateway().url}/v1"
        chat = langchain.ChatOpenAI(
            model="small", base_url=url, api_key="none", max_tokens=8, temperature=0
        )
        answer = chat.invoke("Hello")
        assert answer.response_metadata["model_name"] == "small"
        assert answer.usage_metadata["output_tokens"] == len(answer.text) == 8
        assert "".join(piece.text for piece in chat.stream("Hello")) == answer.text
