"""Builds what the suite needs, so that CI can do that while other clusters run."""

from concurrent.futures import ThreadPoolExecutor

from tests.integration.app.products import Tryton
from tests.integration.install import images
from tests.integration.postgresql import tryton_cache


def main() -> None:
    """Build the package, the nodes' root file system and Tryton's database. Raises LabError."""
    with ThreadPoolExecutor() as pool:
        application = pool.submit(tryton_cache.installation)
        images.root_file_system(images.dependencies(images.build_package()), Tryton.packages)
        application.result()


if __name__ == "__main__":
    main()
