# Scrapes dfs nodes and mounts that were started with --http.
rule_files:
  - alerts.yml

scrape_configs:
  - job_name: dfs
    scrape_interval: 10s
    static_configs:
      - targets: [10.0.0.1:7480, 10.0.0.2:7480, 10.0.0.3:7480]
    # If the cluster has a secret, use a key file from `dfs keygen --role monitor`.
    # authorization:
    #   credentials_file: /etc/prometheus/dfs-monitor.key
