# Settings shared by all nodes in compose.yaml. Every key of config.example.yaml is allowed except
# `node`, `client` and `seeds`, which are set through environment variables. To apply a change, run:
#
#     docker compose restart

log_level: info
