nodes: [a:10.0.0.1, b:10.0.0.2]
vip: 10.0.0.9
hooks:
  gained: [sh, -c, “a && b”]
