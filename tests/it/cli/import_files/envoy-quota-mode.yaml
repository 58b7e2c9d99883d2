domain: d
descriptors:
  - key: user
    quota_mode: true
    rate_limit: { unit: minute, requests_per_unit: 5 }
