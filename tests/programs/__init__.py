"""Other people's programs, run unchanged from their installed packages: under torchrun, as a calm job, and through two failures.

`catalog` lists them, `samples` generates their data, `runs` runs them, and `outputs` describes what they leave. Where a package
has a trainer but no script, `code` has the few lines that call it. The pretrained models come from the Hugging Face Hub.

`resizes` takes a program through other numbers of ranks, while `recorder` notes the samples that reach its model. `claims` holds
the terminal's words against that record.
"""
