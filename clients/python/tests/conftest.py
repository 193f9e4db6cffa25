import pytest
from conformance.servers import Sidecar

from pawl.testing import MemorySidecar


@pytest.fixture
def sidecar():
    with Sidecar() as sidecar:
        yield sidecar.start()


@pytest.fixture
def double():
    return MemorySidecar()
