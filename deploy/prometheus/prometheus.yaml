# Scrapes the three nodes of `shardkv up` on this machine. Port 7402 is a node's `http` setting.
global: {scrape_interval: 5s, evaluation_interval: 5s}
rule_files: [alerts.yaml]
scrape_configs:
  - job_name: shardkv
    # If the cluster requires authentication, create a user without access to any key by running
    # `shardkv user add prometheus --token prometheus.token`, and uncomment the next line.
    # authorization: {credentials_file: prometheus.token}
    # The token file has mode 600, so it must belong to the user that runs Prometheus.
    # If the nodes use TLS, uncomment these lines. Without authentication, add cert_file and key_file.
    # scheme: https
    # tls_config: {ca_file: ca.crt}
    static_configs:
      - targets: ["127.0.0.1:7402", "127.0.0.1:7412", "127.0.0.1:7422"]
