"""Continues a proxied stream on other instances, from its prompt and the tokens that the client has received.

``dialect`` decides which requests qualify. They get ``return_token_ids``, and the ``journal`` keeps the IDs and the first and
last events. After a failure, ``transcript`` parses those, and ``continuation`` asks the new instance's ``/detokenize`` which
tokens made complete characters, which special tokens the stream skipped, and which text was held back. A chat's IDs go to
vLLM in ``kv_transfer_params.prompt_token_ids`` and to SGLang in ``input_ids``, and the router checks that the engine used them.

Read ``recording`` first. The *seam* is the last token that completed text for the client. Generation continues from there.
"""
