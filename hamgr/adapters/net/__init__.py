"""VIP management: kernel addresses through netlink, and ARP and IPv6 neighbor discovery."""
