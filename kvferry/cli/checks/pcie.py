"""Checks that the PCIe links between a NIC and the CPU can carry the port's rate."""

from __future__ import annotations

import re
from dataclasses import dataclass
from pathlib import Path

from kvferry.cli.checks.row import CheckState, Row
from kvferry.transfer.verbs.device import Port

_GEN3_SPEED = 8.0


@dataclass(frozen=True, slots=True)
class _Link:
    speed: float  # GT/s
    width: int

    @property
    def gigabits(self) -> float:
        return self.speed * self.width * (128 / 130 if self.speed >= _GEN3_SPEED else 8 / 10)

    def __str__(self) -> str:
        return f"{self.speed:g} GT/s x{self.width}"


def check_pcie(port: Port, root: Path) -> Row:
    """Report the narrowest link above the port's device. ``root`` contains /sys and /proc."""
    what = f"PCIe {port}"
    device = (root / "sys/class/infiniband" / port.device / "device").resolve()
    if (device / "physfn").exists():  # A virtual function has no link of its own.
        device = (device / "physfn").resolve()
    is_guest = "hypervisor" in read_attribute(root / "proc/cpuinfo").split()  # Emulated bridges report arbitrary links.
    links = {each: link for each in (device, *(() if is_guest else device.parents)) if (link := _read_link(each, "current"))}
    if device not in links:
        return Row(what, CheckState.UNKNOWN, "cannot tell: no PCIe link is visible", "On the host, check LnkSta in `lspci -vv`.")
    device = min(links, key=lambda each: links[each].gigabits)  # Both ends report a link; this is the lower end.
    link = links[device]
    capable = _read_link(device, "max") or links[device]
    slot = _read_link(device.parent, "max")
    downgrade = f" instead of {capable}" if link != capable else ""
    why = f"{device.name} runs at {link}{downgrade}, which carries {link.gigabits:.0f} Gb/s for a port of {port.gbps * 8:g} Gb/s"
    if link.gigabits >= port.gbps * 8:
        return Row(what, CheckState.OK, why)
    if slot and not is_guest and (link.speed < min(capable.speed, slot.speed) or link.width < min(capable.width, slot.width)):
        hint = (
            f"Drain the host and retrain the link with `setpci -s {device.parent.name} CAP_EXP+10.w=20:20`, or reseat the card."
        )
    else:
        hint = "Use a faster card or slot (`dmidecode -t slot`), and check the slot's generation and bifurcation in the BIOS."
    return Row(what, CheckState.SLOW, why, hint)


def read_attribute(file: Path) -> str:
    """Return a kernel attribute, or "" if it is hidden or unsupported."""
    try:
        return file.read_text().strip()
    except OSError:
        return ""


def _read_link(device: Path, kind: str) -> _Link | None:
    speed = re.match(r"([\d.]+) GT/s", read_attribute(device / f"{kind}_link_speed"))
    width = read_attribute(device / f"{kind}_link_width")
    return _Link(float(speed[1]), int(width)) if speed and width in ("1", "2", "4", "8", "12", "16", "32") else None
