"""The text of a configuration that trials change."""

TEXT = """
cluster = { name = "crm", zookeeper = ["10.0.0.1"], key_file = "/key" }
node.n1.addresses = ["10.0.0.1"]
node.n2.addresses = ["10.0.0.2"]
node.n3.addresses = ["10.0.0.3"]
[group.web]
nodes = ["n1", "n2", "n3"]
vips = ["10.0.0.101/24"]
[group.crm]
nodes = ["n1", "n2"]
vips = ["10.0.0.100/24"]
"""
