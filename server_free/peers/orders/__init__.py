"""Live orders from the ServerApp to a running client, and the client's reports.

    ServerApp (lines) ---calls---> peer (service) <---calls--- client (desk)

The peer only joins the two calls. The ends number, seal and acknowledge what they send (stream),
with the key of an invitation that travels in Flower's message.
"""
