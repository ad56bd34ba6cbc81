"""The SGLang benchmark."""
