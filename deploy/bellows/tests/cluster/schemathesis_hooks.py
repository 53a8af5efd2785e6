import re
import uuid

import schemathesis


@schemathesis.hook
def before_call(context, case, kwargs):
    """Generated keys repeat, so most changes would be refused for their key."""
    # After a change of its headers, a case that tests a missing token would be sent with one.
    if case.meta is None or case.meta.generation.mode != schemathesis.GenerationMode.POSITIVE:
        return
    if re.fullmatch("[!-~]{1,256}", str(case.headers.get("Idempotency-Key", ""))):
        case.headers["Idempotency-Key"] = str(uuid.uuid4())
