# The configuration of all emulated boards. Each finds itself in the list by its address. scripts/qemu-test fills in the lease.
nodes:
  - {id: n1, address: 10.99.0.11}
  - {id: n2, address: 10.99.0.12}
  - {id: n3, address: 10.99.0.13}
vip: 10.99.0.100
interface: eth0
lease: LEASE
loadBalancers:
  # `down` leads to servers that send data, `init` to servers that check the data they receive.
  - name: down
    listen: vip:80
    backends: [10.99.0.3:80, 10.99.0.4:80]
  - name: up
    listen: vip:81
    backends: [10.99.0.3:81, 10.99.0.4:81]
