# Monitors the cluster in systemd/cluster.env. Copy chart/files/alerts.yaml next to this file.
global:
  scrape_interval: 30s
  evaluation_interval: 30s
rule_files: [alerts.yaml]
scrape_configs:
  - job_name: etcd # one job for each cluster, such as etcd-staging
    static_configs:
      - {targets: ["10.0.0.1:2381"], labels: {instance: m1}}
      - {targets: ["10.0.0.2:2381"], labels: {instance: m2}}
      - {targets: ["10.0.0.3:2381"], labels: {instance: m3}}
  - job_name: keydeck-backup
    static_configs:
      - {targets: ["10.0.0.1:2382"]}
