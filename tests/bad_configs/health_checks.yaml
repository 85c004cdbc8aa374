vip: 192.168.0.100
interface: eth0
nodes: [a]
healthCheck: {http: "http://localhost/", tls: true, send: hello}
loadBalancers:
  - {listen: 80, backends: 10.0.0.7, closeWhenDown: true}
  - {listen: 81, backends: 10.0.0.7, healthCheck: {tcp: true, send: "PING\r\n"}}
  - {listen: 82, backends: 10.0.0.7, healthCheck: {tcp: true, tls: true, text: hello, user: root}}
  - {listen: 83, backends: 10.0.0.7, healthCheck: command}
  - {listen: 84, backends: 10.0.0.7, healthCheck: {unit: nginx, strict: true}}
  - {listen: 85, backends: 10.0.0.7, healthCheck: {tcp: 25, port: 26, text: [a, "", {b: c}]}}
  - {listen: 86, backends: 10.0.0.7, healthCheck: {command: /bin/true, user: "a b", tls: true}}
