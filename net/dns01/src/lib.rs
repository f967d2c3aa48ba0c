//! Publishes the TXT records of ACME's DNS-01 challenge.
