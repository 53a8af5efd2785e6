import json
import os
import re
import uuid
import zlib

import schemathesis

# The test runs the coverage phase apart from the others, because it needs a simpler document.
IS_COVERAGE = "COVERAGE_PHASE" in os.environ
APPS = "/api/v1/tenants/{tenant}/apps"
MEDIA_TYPES = ["application/json", "application/yaml"]


@schemathesis.hook
def before_load_schema(context, document):
    """Keeps Schemathesis from visiting each field of an app file many times."""
    schemas = document["components"]["schemas"]
    # These references are for client generators. They repeat their object's fields, and allow the same documents.
    for name, schema in schemas.items():
        for alternative in schema.get("anyOf", []) + schema.get("oneOf", []):
            if "properties" in schema and alternative.get("$ref") == f"#/components/schemas/{name}Fields":
                del alternative["$ref"]

    # Coverage repeats all fields for each branch of each rule between the top-level fields. Fuzzing keeps the rules.
    if IS_COVERAGE:
        for keyword in ["allOf", "anyOf", "if", "then", "not"]:
            del schemas["AppFile"][keyword]
        schemas["AppFile"]["required"].append("image")


@schemathesis.hook
def filter_case(context, case):
    """Sends each of the 4,000 app files of the coverage phase once, instead of twice to each of two operations.

    Both operations and both media types have one parser. POST gets all files, because PUT refuses most for their name.
    """
    is_app_file = case.path in [APPS, APPS + "/{app}"] and case.media_type in MEDIA_TYPES
    if not (IS_COVERAGE and is_app_file and case.meta.phase.data.parameter_location == "body"):
        return True
    shares = 2 if case.path == APPS else 32
    checksum = zlib.crc32(json.dumps(case.body, sort_keys=True, default=str).encode())
    return checksum % shares == MEDIA_TYPES.index(case.media_type)


@schemathesis.hook
def before_call(context, case, kwargs):
    """Generated keys repeat, so most changes would be refused for their key."""
    # After a change of its headers, a case that tests a missing token would be sent with one.
    if case.meta is None or case.meta.generation.mode != schemathesis.GenerationMode.POSITIVE:
        return
    if re.fullmatch("[!-~]{1,256}", str(case.headers.get("Idempotency-Key", ""))):
        case.headers["Idempotency-Key"] = str(uuid.uuid4())
