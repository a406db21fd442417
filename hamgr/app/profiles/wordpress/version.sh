# Prints the version, and a checksum of the versions of the plugins and themes.
# WordPress deactivates a plugin for all nodes if one of them lacks it.
cd /var/lib/wordpress/wp-content || exit
dpkg-query --show --showformat='${Version} with plugins and themes ' wordpress
grep -sim1 '^[ /*#]*Version:' *plugins/*.php plugins/*/*.php themes/*/style.css | cksum | cut -d' ' -f1
