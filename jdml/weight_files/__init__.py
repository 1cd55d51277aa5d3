"""Reads and writes files of weights, independently of any model architecture.

Both the Trainer's ``load`` and ``export`` and ``jdml.models.pretrained`` build on these modules:

- ``safetensors``: the file format, read and written in slices.
- ``sub_byte``: its packed dtypes of 4 and 6 bits.
- ``folder``: a folder in Hugging Face's layout, with one or several ``safetensors`` files.
- ``small_files``: the tokenizer and the other files that belong to the weights in a folder.
- ``hub``: downloads such a folder by the model's name.
- ``tensor_layout``: how a parameter is reshaped and transposed to give a stored tensor.
- ``read_shards``: reads only those slices of a tensor that the local devices hold.
- ``write_arrays``: writes sharded arrays without gathering all of them on one host.
- ``rounding``: decides whether trained weights may be rounded to the dtype of their source.
- ``staging``: writes an export's files, and replaces the earlier ones when all are complete.
- ``blocks``: combines the slices that are read from a bucket into few requests.
- ``progress``: the progress bar for loading and saving.
"""
