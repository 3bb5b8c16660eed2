"""Enqueues and reads a task with the client that openapi-python-client has generated.

Usage: generated_client.py URL TOKEN, with the generated package `corelane_client` in PYTHONPATH.
"""

import sys

from corelane_client import AuthenticatedClient
from corelane_client.api.jobs import list_runs, submit_job_request
from corelane_client.models import JobAnswer, JobRequestEnqueue, JobRequestEnqueueFields, NewTask, RunList


def main(url: str, token: str) -> None:
    client = AuthenticatedClient(url, token)
    fields = JobRequestEnqueueFields(job="mail", tasks=[NewTask(id="from-python", delay="1h")])

    response = submit_job_request.sync(client=client, body=JobRequestEnqueue(fields))
    assert isinstance(response, JobAnswer), response

    page = list_runs.sync(client=client, run=response.runs[0])
    assert isinstance(page, RunList), page
    print(page.runs[0].task, page.runs[0].state)


if __name__ == "__main__":
    main(sys.argv[1], sys.argv[2])
