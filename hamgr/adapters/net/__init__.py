"""Access to the kernel's network: VIPs, routes, packet filters, ARP and neighbor discovery."""
