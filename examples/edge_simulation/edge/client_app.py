"""The ClientApp: trains on the images of one device. It knows nothing of the simulated clock."""

import torch
from flwr.app import ArrayRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp

from edge.task import load_data, make_net
from edge.task import train as train_fn
from flwr_gossip.clients import gossip_mod

app = ClientApp(mods=[gossip_mod])


@app.train()
def train(msg: Message, context: Context):
    """Train the model on the device's own images."""
    settings, device = context.run_config, context.node_config["partition-id"]
    # The same dropout with every strategy, in whichever order the devices are simulated.
    torch.manual_seed(hash((settings["seed"], device, msg.content["config"]["server-round"])))
    net = make_net(settings["width"])
    net.load_state_dict(msg.content["arrays"].to_torch_state_dict())
    images, labels = load_data(device, settings["images"], settings["seed"])
    loss = train_fn(net, images, labels, settings["local-steps"], settings["learning-rate"])
    metrics = MetricRecord({"loss": loss, "num-examples": len(labels)})
    content = RecordDict({"arrays": ArrayRecord(net.state_dict()), "metrics": metrics})
    return Message(content, reply_to=msg)
