import pytest
from conformance.scripted import ScriptedSidecar
from conformance.servers import Sidecar

from pawl.testing import MemorySidecar


@pytest.fixture
def sidecar():
    with Sidecar() as sidecar:
        yield sidecar.start()


@pytest.fixture
def double():
    return MemorySidecar()


@pytest.fixture
def scripted():
    with ScriptedSidecar() as scripted:
        yield scripted
