"""The pretrained model: where its weights come from, the form in which they are kept, and the files that go with them."""
