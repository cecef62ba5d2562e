# Scrapes the three members of the tutorial.
global: {scrape_interval: 5s, evaluation_interval: 5s}
rule_files: [alerts.yml]
scrape_configs:
  - job_name: mechi
    static_configs:
      - targets: ["127.0.0.1:2381", "127.0.0.2:2381", "127.0.0.3:2381"]
