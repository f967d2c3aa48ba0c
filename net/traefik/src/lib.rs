//! Reads Traefik's own files, and compares its routing with skep's.
