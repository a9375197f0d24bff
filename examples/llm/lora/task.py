"""The language model, its adapters, the text, training and testing; independent of Flower."""

import copy
import random
from functools import lru_cache

import torch
from peft import LoraConfig, get_peft_model, get_peft_model_state_dict
from torch.nn.functional import cross_entropy
from transformers import AutoModelForCausalLM, AutoTokenizer

NAMES, TOWNS, VERBS, ANIMALS = (
    words.split()
    for words in (
        "Ada Ben Cleo Dan Eva Finn Gina Hugo Ida Jack Kim Leo Mia Ned Olga Paul "
        "Quinn Rosa Sam Tina Uma Vera Will Xenia Yara Zoe Amir Bela Chen Dora Emil Fay",
        "Rome Paris Oslo Cairo Lima Delhi Tokyo Quito "
        "Berlin Madrid Dublin Vienna Sofia Accra Hanoi Perth",
        "paints sells buys draws likes fears feeds seeks "
        "washes counts guards hides films trains chases finds",
        "cats dogs cows pigs goats ducks frogs bears "
        "birds sheep mice bees snails wolves lions horses",
    )
)
BLOCK = 16  # tokens in an example
BATCH = 4  # examples in a step


def invent_facts(rng):
    """Return a sentence about each person, such as "Ada from Rome paints cats."."""
    return [
        f" {name} from {rng.choice(TOWNS)} {rng.choice(VERBS)} {rng.choice(ANIMALS)}."
        for name in NAMES
    ]


FACTS = invent_facts(random.Random(0))


@lru_cache(maxsize=1)
def load_tokenizer(name):
    """Return the tokenizer. ``name`` is a name on the Hugging Face Hub or a folder."""
    return AutoTokenizer.from_pretrained(name)


@lru_cache(maxsize=1)
def load_base(name, dtype):
    """Return the pretrained model, without adapters."""
    return AutoModelForCausalLM.from_pretrained(name, dtype=dtype)


def load_model(settings):
    """Return the model with new adapters. Only these are trained, or only their matrices B."""
    base = load_base(settings["model"], settings["dtype"])
    # The pretrained weights never change, so all nodes in this process share them.
    base = copy.deepcopy(base, {id(values): values for values in base.parameters()})
    config = LoraConfig(
        task_type="CAUSAL_LM",
        r=settings["lora-rank"],
        lora_alpha=2 * settings["lora-rank"],
        target_modules="all-linear",
        fan_in_fan_out=base.config.model_type == "gpt2",  # it stores its weights transposed
    )
    # The adapters are float32 even if the model is bfloat16, which an ArrayRecord would refuse.
    model = get_peft_model(base, config)
    for parameter, values in model.named_parameters():
        if settings["freeze-a"] and "lora_A" in parameter:
            values.requires_grad = False
    return model


def get_adapters(model):
    """Return the state dict of the adapters."""
    # By default, peft would ask the Hub each time whether the vocabulary has changed.
    return get_peft_model_state_dict(model, save_embedding_layers=False)


def to_blocks(name, text):
    """Return the tokens of the sentences as a tensor of shape (examples, BLOCK)."""
    sentences = load_tokenizer(name)(text, add_special_tokens=False)["input_ids"]
    tokens = torch.tensor([token for ids in sentences for token in ids])
    return tokens[: len(tokens) // BLOCK * BLOCK].view(-1, BLOCK)


@lru_cache(maxsize=64)
def load_data(name, partition_id, num_partitions):
    """Return the node's text, which has only a few of the facts."""
    node_facts = FACTS[partition_id % len(FACTS) :: num_partitions]
    return to_blocks(name, random.Random(partition_id).choices(node_facts, k=500))


@lru_cache(maxsize=1)
def load_common_test_data(name):
    """Return a text with all facts."""
    # The first facts come again, so that the incomplete last block cuts off none.
    return to_blocks(name, FACTS + FACTS[:3])


def train(model, blocks, steps, lr, seed):
    """Train on random batches; return the mean loss."""
    trained = [values for values in model.parameters() if values.requires_grad]
    optimizer = torch.optim.AdamW(trained, lr=lr)
    generator = torch.Generator().manual_seed(seed)
    model.eval()  # without dropout, the seed alone decides the result
    total = 0.0
    for _ in range(steps):
        batch = blocks[torch.randint(len(blocks), (BATCH,), generator=generator)]
        loss = next_token_loss(model, batch)
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        total += loss.item()
    return total / steps


@torch.no_grad()
def test(model, blocks):
    """Return the mean loss. Its exponential is the perplexity."""
    model.eval()
    total = sum(len(batch) * next_token_loss(model, batch).item() for batch in blocks.split(16))
    return total / len(blocks)


def next_token_loss(model, blocks):
    """Return the mean cross-entropy of each token, given the preceding tokens."""
    logits = model(input_ids=blocks[:, :-1]).logits.float()
    return cross_entropy(logits.flatten(0, 1), blocks[:, 1:].flatten())
