"""Records and key derivations on which several components must agree, and that are not API."""
