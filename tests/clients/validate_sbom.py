"""validate_sbom.py SCHEMAS FILE: validates against the CycloneDX 1.5 schema in the directory SCHEMAS, without the network."""

import json
import pathlib
import sys

import jsonschema

schemas, document = map(pathlib.Path, sys.argv[1:])


def load(url):
    return json.loads((schemas / url.rsplit("/", 1)[-1]).read_bytes())


schema = load("bom-1.5.SNAPSHOT.schema.json")
resolver = jsonschema.RefResolver.from_schema(schema, handlers={"http": load, "https": load})
jsonschema.Draft7Validator(schema, resolver=resolver).validate(json.loads(document.read_bytes()))
