apiVersion: 1

datasources:
  - name: Prometheus of Annulus
    uid: annulus-prometheus
    type: prometheus
    access: proxy
    url: http://prometheus:9090
    jsonData:
      httpMethod: POST
      # Must match scrape_interval in prometheus.yml. Rates use a window of at least four intervals.
      timeInterval: 5s
