"""The ClientApp: trains the adapters on the text of this node, and tests them on text for all."""

import math

from flwr.app import ArrayRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from peft import set_peft_model_state_dict

from flwr_gossip.clients import gossip_mod
from lora.task import get_adapters, load_common_test_data, load_data, load_model
from lora.task import test as test_fn
from lora.task import train as train_fn

app = ClientApp(mods=[gossip_mod])


@app.train()
def train(msg: Message, context: Context):
    """Train the adapters on local text. Only they are returned, not the model."""
    settings, node, config = context.run_config, context.node_config, msg.content["config"]
    model = load_model_with_adapters(msg, settings)
    blocks = load_data(settings["model"], node["partition-id"], node["num-partitions"])
    seed = 1000 * settings["seed"] + config["server-round"]
    loss = train_fn(model, blocks, settings["local-steps"], config["lr"], seed)
    adapters = ArrayRecord(get_adapters(model))
    metrics = MetricRecord({"train_loss": loss, "num-examples": len(blocks)})
    return Message(RecordDict({"arrays": adapters, "metrics": metrics}), reply_to=msg)


@app.evaluate()
def evaluate(msg: Message, context: Context):
    """Test the adapters on the text that is the same for all nodes."""
    blocks = load_common_test_data(context.run_config["model"])
    loss = test_fn(load_model_with_adapters(msg, context.run_config), blocks)
    metrics = {"loss": loss, "perplexity": math.exp(loss), "num-examples": len(blocks)}
    return Message(RecordDict({"metrics": MetricRecord(metrics)}), reply_to=msg)


def load_model_with_adapters(msg, settings):
    """Return the model with the adapters that came with the message."""
    model = load_model(settings)
    set_peft_model_state_dict(model, msg.content["arrays"].to_torch_state_dict())
    return model
