# An example configuration of Prometheus for two regions of three nodes.
#
# The alerts and dashboards need a job whose name begins with `tombolo`, and the labels `cluster`,
# `region` and `node` on every target. `region` must be the region's name in Tombolo.
global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files:
  - alerts.yml

scrape_configs:
  - job_name: tombolo-us
    # With TLS and access control (docs/operate/monitoring.md):
    # scheme: https
    # tls_config: { ca_file: /etc/prometheus/ca.crt, server_name: us.shop.tombolo.internal }
    # authorization: { credentials_file: /etc/prometheus/tombolo.token }
    static_configs:
      - { targets: ["10.0.0.1:7104"], labels: { cluster: shop, region: us, node: us-1 } }
      - { targets: ["10.0.0.2:7104"], labels: { cluster: shop, region: us, node: us-2 } }
      - { targets: ["10.0.0.3:7104"], labels: { cluster: shop, region: us, node: us-3 } }

  - job_name: tombolo-eu
    # scheme: https
    # tls_config: { ca_file: /etc/prometheus/ca.crt, server_name: eu.shop.tombolo.internal }
    # authorization: { credentials_file: /etc/prometheus/tombolo.token }
    static_configs:
      - { targets: ["10.2.0.1:7104"], labels: { cluster: shop, region: eu, node: eu-1 } }
      - { targets: ["10.2.0.2:7104"], labels: { cluster: shop, region: eu, node: eu-2 } }
      - { targets: ["10.2.0.3:7104"], labels: { cluster: shop, region: eu, node: eu-3 } }
