# The fast checks of `make lint`, using the tools in .venv. Install with `.venv/bin/pre-commit install`.
repos:
  - repo: local
    hooks:
      - {id: ruff-check, name: ruff check, language: system, entry: .venv/bin/ruff check --fix, types_or: [python, pyi]}
      - {id: ruff-format, name: ruff format, language: system, entry: .venv/bin/ruff format, types_or: [python, pyi]}
      - {id: mypy, name: mypy, language: system, entry: .venv/bin/mypy, types_or: [python, pyi], pass_filenames: false}
      - {id: lint-imports, name: import contracts, language: system, entry: make imports, types: [python], pass_filenames: false}
      - {id: links, name: Markdown links, language: system, entry: .venv/bin/python scripts/check_links.py, types: [markdown], pass_filenames: false}
      - {id: proto-check, name: generated protobuf code, language: system, entry: make proto-check, files: ^proto/, pass_filenames: false}
