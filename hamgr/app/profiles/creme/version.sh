# Prints the version, and a checksum of the apps in the administrator's own settings.
set -e
{{settings.prefix}}/bin/python -I -c 'import creme; print(creme.__version__)'
if apps=$(grep -sE "^[^#]*['\"]creme\.[a-z_]+['\"]" /etc/creme/creme_settings.py); then
    echo "with apps $(echo "$apps" | cksum | cut -d' ' -f1)"
fi
