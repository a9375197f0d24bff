"""Shows how nodes adapt a language model together, while only its LoRA adapters travel.

The ServerApp trains the adapters with each topology of the run config, and compares them.
"""

import math

import torch
from flwr.app import ArrayRecord, ConfigRecord, Context
from flwr.serverapp import Grid, ServerApp
from peft import set_peft_model_state_dict

from flwr_gossip.strategies import Gossip
from lora.task import get_adapters, load_common_test_data, load_model, load_tokenizer, test

app = ServerApp()


@app.main()
def main(grid: Grid, context: Context) -> None:
    """Train, and print the perplexity on the text with all facts. Lower is better."""
    settings = context.run_config
    torch.manual_seed(settings["seed"])  # of the matrices A; B is zero at first
    model = load_model(settings)
    adapters = ArrayRecord(get_adapters(model))
    blocks = load_common_test_data(settings["model"])
    print(f"before training: perplexity {math.exp(test(model, blocks)):.2f}", flush=True)
    rounds = settings["num-server-rounds"]
    for topology in settings["topologies"].split(","):
        # Private arrays stay at their node. All nodes begin with the same A, so it need not travel.
        private = ["*lora_A*"] if settings["freeze-a"] else []
        strategy = Gossip(topology, private=private, evaluate_every=rounds)
        result = strategy.start(
            grid=grid,
            initial_arrays=adapters,
            train_config=ConfigRecord({"lr": settings["learning-rate"]}),
            num_rounds=rounds,
        )
        final = result.evaluate_metrics_clientapp[rounds]
        mean, best = final["perplexity"], final["perplexity-min"]
        sent = result.traffic.bytes_between_clients / 1e6
        print(f"{topology}: perplexity {mean:.2f}, best node {best:.2f}, {sent:.1f} MB", flush=True)
    set_peft_model_state_dict(model, result.arrays.to_torch_state_dict())
    model.save_pretrained("final_model", save_embedding_layers=False)
    load_tokenizer(settings["model"]).save_pretrained("final_model")
    print(f"saved in final_model: perplexity {math.exp(test(model, blocks)):.2f}", flush=True)
