storage:
  volumes:
    default_type: ssd
    encryption: true
    replication_factor: 3

    types:
      ssd:
        iops: 3000
        throughput: 125MB/s
      hdd:
        throughput: 50MB/s

  tiers:
    hot:
      type: ssd
      max_size: 1TB
      cost_per_gb: 0.10
    warm:
      type: hdd
      max_size: 10TB
      cost_per_gb: 0.03
---
cache:
  enabled: true
  size: 100GB

  policy:
    type: lru
    max_entries: 1000000
    ttl: 24h

  backend:
    type: redis
    hosts:
      - redis-0:6379
      - redis-1:6379
    pool_size: 20
---
lifecycle:
  rules:
    - name: archive-old-data
      pattern: "data/**/*.parquet"
      age: 90d
      action: move_tier
      target_tier: cold

    - name: delete-tmp
      pattern: "tmp/**/*"
      age: 7d
      action: delete
