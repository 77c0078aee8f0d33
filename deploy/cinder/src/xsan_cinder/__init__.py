"""The XSAN volume driver for OpenStack Cinder: `volume_driver = xsan_cinder.Driver`.

Only `driver` imports Cinder. The logic is in `volumes` and `exports`, which the tests run without it.
"""


def __getattr__(name: str) -> type:
    if name != "Driver":
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    from .driver import Driver

    return Driver
