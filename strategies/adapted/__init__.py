"""``serverless``: runs a project's own strategy object without a server that averages.

Flower's loop, or the object's own, calls the object's methods as always. What they do becomes
orders (:mod:`.ordered`), unless a plan says it all in advance (:mod:`.planned_rounds`). The replies
have sealed arrays, and the nodes compute a mean of them when it is needed (:mod:`.arrays`).
:mod:`.message_api` and :mod:`.old_api` translate for Flower's two kinds of strategies.
"""
