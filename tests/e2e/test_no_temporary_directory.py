"""Large backups are checked in a read-only container that has no temporary directory."""

import pytest

from tests.support.programs.restricted import Restriction, restricted

pytestmark = pytest.mark.system("host")

READ_ONLY = """unset TMPDIR
for d in /tmp /var/tmp /usr; do mount --rbind $d $d; mount -o remount,bind,ro $d; done"""
CONSOLE = """
os.environ.update(DJANGO_SETTINGS_MODULE="console.settings", KEYDECK_DATA_DIR="$VOLUME/it's")
import django
django.setup()
from console.serving.data_directory import create_files, settings
create_files(settings.DATA_DIR, settings.CONSOLE_DIR)
"""
PROGRAM = """
import os, sys
sys.path.insert(0, os.getcwd())
os.chdir("/usr")
from kvserver.storage.key_table import CACHE_KIB, key_table
{start}
with key_table() as table:
    for number in range(2 * CACHE_KIB):
        table.set(number.to_bytes(4), number.to_bytes(900))
    print("found", len(list(table.values_between(b"", bytes(900)))))
"""


@pytest.mark.parametrize("start", ["", CONSOLE], ids=["tool", "console"])
def test_key_table_without_a_temporary_directory_outgrows_its_cache(start: str) -> None:
    with restricted(Restriction(READ_ONLY), ["-c", PROGRAM.format(start=start)]) as program:
        program.wait_for("found 1")
