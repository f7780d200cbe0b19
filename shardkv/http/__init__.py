"""HTTP on a node: the store, the operators' view and actions, and metrics.

- The path of a request: `server.py` parses it and enforces the connection's limits, and
  `message.py` defines what it passes on. `app.py` checks the request, finds its route, maps errors
  to responses and counts. `routes.py` lists every route and its handler.
- What answers: `keys.py`, `ttl_keys.py`, `transactions.py`, `listing.py`, `key_watches.py` and
  `files.py` ask the store; `status.py`, `cluster_events.py`, `load_history.py` and `metrics.py`
  show the node and its cluster; `actions.py` changes it; `page.py` is the web page.
- What that takes: `requests.py` and `replies.py` turn bytes into values and back, `problems.py` has
  the errors, `conditions.py` headers such as `If-Match`, `browser_origin.py` which pages may ask.
- `setup.py` puts it together on a node, and `node_view.py` is what it sees of that.
"""
