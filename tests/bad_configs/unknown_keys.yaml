vpi: 192.168.0.100
interfaces: eth0
localpeer: {id: a, address: 192.168.0.1}
remotePeers:
  - {ID: b, address: 192.168.0.2, port: 10000, weight: 5}
loadBalancer:
  - listen: 80
balancers: []
"a\nb": 1
