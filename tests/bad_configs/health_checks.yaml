vip: 192.168.0.100
interface: eth0
singleNode: true
follow: {http: "http://localhost/", tls: true, send: hello}
loadBalancers:
  - {port: 80, backends: 10.0.0.7, closeWhenDown: true}
  - {port: 81, backends: 10.0.0.7, healthCheck: {tcp: true, send: "PING\r\n"}}
  - {port: 82, backends: 10.0.0.7, healthCheck: {tcp: true, tls: true, text: hello, user: root}}
  - {port: 83, backends: 10.0.0.7, healthCheck: command}
  - {port: 84, backends: 10.0.0.7, healthCheck: {unit: nginx, strict: true}}
  - {port: 85, backends: 10.0.0.7, healthCheck: {tcp: 25, port: 26, text: [a, "", {b: c}]}}
  - {port: 86, backends: 10.0.0.7, healthCheck: {command: /bin/true, user: "a b", tls: true}}
