# Generates this node's scripts and pictures, unless they match the version and the apps.
set -e
mkdir -p {{built}}
cd {{built}}
wanted="$(sh {{directory}}/version.sh) {{settings.apps}}{{modules}}"
wanted="$wanted $(grep -F creme. {{directory}}/hamgr_settings.py | grep -vF {{hostname}} | cksum)"
[ "$(cat media.version 2>/dev/null)" != "$wanted" ] || exit 0
rm -f media.version
sync -f .
creme generatemedia
# Otherwise a power cut could keep the note and lose the files.
sync -f .
echo "$wanted" >media.version
