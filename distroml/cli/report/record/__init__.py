"""The record that outlives a run: its format, where it lies, and how several of them form one story.

A record holds the API's own answers about one job, so the report and the page need no second model. Each launcher
writes its own file. A reader joins the files of a run by a tag in their names, and trusts the host that followed the
job furthest. A record without an ending belongs to a live launcher if its process exists or, on another host, until the
time by which it promised to write again.

The answers grow with the ranks. So in a large run only the voters keep them whole, and the other hosts write a short record.
"""
