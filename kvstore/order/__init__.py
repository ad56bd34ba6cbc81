"""The order of puts, deletes and erases in a fleet. docs/design/deletion.md explains it."""
