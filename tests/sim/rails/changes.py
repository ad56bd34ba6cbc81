"""What can happen to a NIC. Each function changes the fabric, and its caller publishes the result."""

import time


def _wait(world):
    world.kernel.publish()
    time.sleep(world.random.choice([0.0, 0.05, 0.7, 3.0]))


def toggle_carrier(_, nic):
    nic.has_carrier = not nic.has_carrier


def flap(world, nic):
    for _ in range(2 * world.random.randint(1, 3)):
        toggle_carrier(world, nic)
        _wait(world)


def toggle_device(world, nic):
    if nic.has_device:
        world.kernel.remove_device(nic, world.random.choice([0.0, 0.02, 0.5, 3.0]))
    else:
        nic.has_device = True


def reload_driver(world, nic):
    toggle_device(world, nic)
    _wait(world)
    nic.has_device = True


def remove_device_with_packets_in_flight(world, nic):
    pause(world, nic)
    time.sleep(0.01)
    toggle_device(world, nic)


def rename(world, nic):
    """As udev does shortly after a device has appeared."""
    nic.name = f"rocep{world.fabric.make_number()}s0"


def add_addresses_again(world, nic):
    if not nic.lid:
        addresses = nic.addresses
        nic.addresses = []
        _wait(world)
        nic.addresses = world.random.sample(addresses, len(addresses))


def renumber(world, nic):
    if nic.lid:
        nic.lid = world.fabric.make_number()
        return
    nic.addresses = [address for address in nic.addresses if address.ip.is_link_local]
    nic.addresses += [world.fabric.make_address(nic, version) for version in world.fabric.ip_versions]


def replace_address_with_stray(world, nic):
    if nic.addresses and not nic.lid:
        nic.addresses.remove(world.random.choice(nic.addresses))
        nic.addresses.append(world.fabric.make_stray_address())


def change_mtu(_, nic):
    nic.mtu = 1024 if nic.mtu == 4096 else 4096


def change_switch_mtu(_, nic):
    nic.switch_mtu = 1024 if nic.switch_mtu == 4096 else 4096


def toggle_silent_loss(world, nic):
    nic.drops = "" if nic.drops else world.random.choice(["sent", "received"])


def move_cable(world, nic):
    nic.rail = world.random.choice(world.fabric.nics).rail
    renumber(world, nic)


def pause(world, nic):
    if nic.has_device:
        world.kernel.pause(nic, world.random.choice([0.05, 0.4, 2.5]))


def repair(world, nic):
    """Undo the faults of a NIC. Some repairs raise no event on either host."""
    nic.has_device = True
    nic.has_carrier = True
    nic.switch_mtu = 4096
    nic.drops = ""
    if not nic.addresses:
        renumber(world, nic)


CHANGES = (
    toggle_carrier,
    flap,
    toggle_device,
    reload_driver,
    remove_device_with_packets_in_flight,
    rename,
    add_addresses_again,
    renumber,
    replace_address_with_stray,
    change_mtu,
    change_switch_mtu,
    toggle_silent_loss,
    move_cable,
    pause,
)
