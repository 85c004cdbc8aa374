nodes: [a:10.0.0.1, b:10.0.0.2]
vip: 10.0.0.9
healthCheck:
  command: ! test -e /run/maintenance
