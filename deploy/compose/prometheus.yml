global:
  scrape_interval: 5s
  evaluation_interval: 5s

rule_files: [alerts.yml]

scrape_configs:
  - job_name: annulus
    static_configs:
      - targets: ['node-1:8379', 'node-2:8379', 'node-3:8379']
