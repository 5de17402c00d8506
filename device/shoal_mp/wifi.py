"""Keeps a board in its Wi-Fi network."""

import asyncio


async def keep_connected(settings: dict[str, str]) -> None:
    """Connect, and start afresh whenever the link is down. `connect` returns at once, so sampling goes on."""
    import network

    station = network.WLAN(network.STA_IF)
    try:
        while True:
            try:
                if not station.isconnected():
                    station.active(True)
                    station.disconnect()  # the ESP32 refuses to connect while it is still trying
                    await asyncio.sleep(0.1)
                    station.connect(settings["ssid"], settings.get("password"))
            except OSError as error:
                print("wifi", error)  # noqa: T201
            await asyncio.sleep(20)
    finally:
        station.active(False)
        if hasattr(station, "deinit"):  # the Pico W's radio would keep its power in deep sleep
            station.deinit()
