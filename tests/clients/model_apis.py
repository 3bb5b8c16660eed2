"""Calls the APIs of OpenAI, Anthropic and Gemini with their official clients, whole and streamed.

Usage: model_apis.py URL

Each call sends its own name in the header X-Call. It prints that name, and the tokens that its client has read.
"""

import sys
from collections.abc import Callable

import anthropic
import openai
from google import genai

Call = Callable[[str, str], int]
MESSAGES = [{"role": "user", "content": "Hello"}]


def openai_client(url: str, key: str) -> openai.OpenAI:
    return openai.OpenAI(base_url=f"{url}/v1", api_key=key, max_retries=0, default_headers={"X-Call": key})


def anthropic_client(url: str, key: str) -> anthropic.Anthropic:
    return anthropic.Anthropic(base_url=url, api_key=key, max_retries=0, default_headers={"X-Call": key})


def gemini_client(url: str, key: str) -> genai.Client:
    options = {"base_url": url, "api_version": "v1beta", "headers": {"X-Call": key}}
    return genai.Client(api_key=key, http_options=options)


def chat(url: str, key: str) -> int:
    return openai_client(url, key).chat.completions.create(model="m", messages=MESSAGES).usage.total_tokens


def chat_stream(url: str, key: str) -> int:
    chunks = openai_client(url, key).chat.completions.create(
        model="m", messages=MESSAGES, stream=True, stream_options={"include_usage": True}
    )
    return sum(chunk.usage.total_tokens for chunk in chunks if chunk.usage)


def chat_stream_without_usage(url: str, key: str) -> int:
    chunks = openai_client(url, key).chat.completions.create(model="m", messages=MESSAGES, stream=True)
    return sum(chunk.usage.total_tokens for chunk in chunks if chunk.usage)


def responses(url: str, key: str) -> int:
    return openai_client(url, key).responses.create(model="m", input="Hello").usage.total_tokens


def responses_stream(url: str, key: str) -> int:
    events = openai_client(url, key).responses.create(model="m", input="Hello", stream=True)
    return sum(event.response.usage.total_tokens for event in events if event.type == "response.completed")


def anthropic_total(usage: anthropic.types.Usage) -> int:
    cached = usage.cache_creation_input_tokens + usage.cache_read_input_tokens
    return usage.input_tokens + cached + usage.output_tokens


def messages(url: str, key: str) -> int:
    usage = anthropic_client(url, key).messages.create(model="m", max_tokens=99, messages=MESSAGES).usage
    return anthropic_total(usage)


def messages_stream(url: str, key: str) -> int:
    with anthropic_client(url, key).messages.stream(model="m", max_tokens=99, messages=MESSAGES) as stream:
        usage = stream.get_final_message().usage
    return anthropic_total(usage)


def gemini(url: str, key: str) -> int:
    with gemini_client(url, key) as client:
        return client.models.generate_content(model="m", contents="Hello").usage_metadata.total_token_count


def gemini_stream(url: str, key: str) -> int:
    with gemini_client(url, key) as client:
        chunks = list(client.models.generate_content_stream(model="m", contents="Hello"))
    return chunks[-1].usage_metadata.total_token_count


CALLS: list[Call] = [
    chat,
    chat_stream,
    chat_stream_without_usage,
    responses,
    responses_stream,
    messages,
    messages_stream,
    gemini,
    gemini_stream,
]

if __name__ == "__main__":
    for call in CALLS:
        print(call.__name__, call(sys.argv[1], call.__name__))
