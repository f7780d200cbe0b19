"""A node's HTTP API: key/value access, cluster status, operator actions and metrics.

- Request path: `server.py` opens the port and classifies its new connections.
  `connection.py` parses a request, and `message.py` defines the types that it passes on. `app.py`
  validates and routes the request, maps errors to responses and records metrics. `admission.py`
  makes it wait during overload. `routes.py` describes every route. `context.py` has what a
  handler receives.
- Handlers: `keys.py`, `ttl_keys.py`, `transactions.py`, `listing.py`, `key_watches.py` and
  `files.py` call the store. `status.py`, `cluster_events.py`, `load_history.py` and `metrics.py`
  report on the node and its cluster. `actions.py` reconfigures the cluster, and `page.py` serves
  the web UI.
- Support: `requests.py` decodes requests and `replies.py` encodes responses. `problems.py` defines
  the errors, `conditions.py` evaluates headers such as `If-Match`, and `browser_origin.py` blocks
  cross-origin requests.
- Wiring: `setup.py` assembles the HTTP stack, and `node_view.py` is its interface to the node.
"""
