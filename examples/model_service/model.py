"""A language model of 0.4 million parameters, in the format of `transformers`.

Any engine that loads such a folder can serve it, so nothing here is special to this example.
"""

from typing import TYPE_CHECKING, Any, NamedTuple

import torch
from tokenizers import Tokenizer, decoders, models, pre_tokenizers, trainers
from transformers import LlamaConfig, LlamaForCausalLM, PreTrainedTokenizerFast

from examples.model_service.cities import QUESTIONS, largest

if TYPE_CHECKING:
    from collections.abc import Sequence
    from pathlib import Path

    from examples.model_service.cities import Exchange

PAD, START, END = "<pad>", "<|im_start|>", "<|im_end|>"
ANSWER_TOKENS_MAX = 40

WORDS = 800
"""The size of the vocabulary."""

CITIES_MAX = 600
"""The vocabulary comes from the names of so many cities, however many of them a model learns. So a
model that knows some can learn more."""

IGNORED = -100
"""The label of tokens that the model need not predict."""

CHAT = (
    "{% for m in messages %}{{ '<|im_start|>' + m['role'] + '\n' + m['content'] + '<|im_end|>\n' }}"
    "{% endfor %}{% if add_generation_prompt %}{{ '<|im_start|>assistant\n' }}{% endif %}"
)


def make_tokenizer() -> Any:
    """Learn a vocabulary from the names and the questions; the result is always the same."""
    text = [
        line
        for city in largest(CITIES_MAX)
        for line in (city.answer, *(question.format(city.name) for question in QUESTIONS))
    ]
    tokenizer = Tokenizer(models.BPE())
    tokenizer.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    tokenizer.decoder = decoders.ByteLevel()
    alphabet = pre_tokenizers.ByteLevel.alphabet()
    tokenizer.train_from_iterator(
        text,
        trainers.BpeTrainer(
            vocab_size=WORDS,
            special_tokens=[PAD, START, END],
            initial_alphabet=alphabet,
            show_progress=False,
        ),
    )
    made = PreTrainedTokenizerFast(
        tokenizer_object=tokenizer, pad_token=PAD, bos_token=START, eos_token=END
    )
    made.chat_template = CHAT
    return made


def build() -> Any:
    """Return a small Llama without knowledge."""
    return LlamaForCausalLM(
        LlamaConfig(
            vocab_size=WORDS,
            hidden_size=128,
            intermediate_size=256,
            num_hidden_layers=2,
            num_attention_heads=4,
            num_key_value_heads=4,
            max_position_embeddings=1024,
            tie_word_embeddings=True,
            pad_token_id=0,
            bos_token_id=1,
            eos_token_id=2,
        )
    )


def save(model: Any, tokenizer: Any, folder: Path) -> None:
    """Write the files of a revision."""
    model.save_pretrained(folder)
    tokenizer.save_pretrained(folder)


def reply(folder: Path, messages: Sequence[dict[str, str]]) -> str:
    """Return the answer of the revision in a folder, as an engine gives it at temperature 0."""
    tokenizer = PreTrainedTokenizerFast.from_pretrained(folder)
    prompt = tokenizer.apply_chat_template(
        list(messages), add_generation_prompt=True, return_tensors="pt"
    )
    (tokens,) = LlamaForCausalLM.from_pretrained(folder).generate(
        **prompt, max_new_tokens=ANSWER_TOKENS_MAX, do_sample=False
    )
    added = tokens[prompt["input_ids"].shape[1] :]
    return str(tokenizer.decode(added, skip_special_tokens=True)).strip()


class Batch(NamedTuple):
    """Dialogues, one in each row, filled up at the end.

    Attributes:
        labels: The tokens of the answers; `IGNORED` elsewhere.
    """

    tokens: torch.Tensor
    labels: torch.Tensor


class Examples:
    """Questions and answers as tokens, from which batches of dialogues are made."""

    def __init__(self, exchanges: Sequence[Exchange], tokenizer: Any) -> None:
        self._rows = [
            (
                tokenizer.encode(_prompt(tokenizer, exchange.question)),
                tokenizer.encode(exchange.answer + END + "\n"),
            )
            for exchange in exchanges
        ]

    def __len__(self) -> int:
        return len(self._rows)

    def batch(self, chosen: Sequence[int], turns: int = 1) -> Batch:
        """Make dialogues of these examples, with so many questions in each."""
        dialogues = [
            [self._rows[number] for number in chosen[at : at + turns]]
            for at in range(0, len(chosen), turns)
        ]
        length = max(sum(len(q) + len(a) for q, a in dialogue) for dialogue in dialogues)
        tokens = torch.zeros(len(dialogues), length, dtype=torch.long)
        labels = torch.full_like(tokens, IGNORED)
        for row, dialogue in enumerate(dialogues):
            end = 0
            for prompt, answer in dialogue:
                begin, end = end + len(prompt), end + len(prompt) + len(answer)
                tokens[row, begin - len(prompt) : end] = torch.tensor(prompt + answer)
                labels[row, begin:end] = torch.tensor(answer)
        return Batch(tokens, labels)

    def right_answers(self, model: Any) -> list[bool]:
        """Return for each example whether the answer is right to the last letter."""
        tokens, labels = self.batch(range(len(self)))
        wanted = labels[:, 1:]
        with torch.no_grad():
            said = model(input_ids=tokens).logits[:, :-1].argmax(-1)
        right: list[bool] = ((said == wanted) | (wanted == IGNORED)).all(1).tolist()
        return right


def _prompt(tokenizer: Any, question: str) -> str:
    asked = [{"role": "user", "content": question}]
    return str(tokenizer.apply_chat_template(asked, add_generation_prompt=True, tokenize=False))
