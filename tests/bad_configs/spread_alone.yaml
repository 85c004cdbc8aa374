nodes: [a]
vip: [10.0.0.9, 10.0.0.8]
spread: [80, 443]
