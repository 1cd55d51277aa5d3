"""Batches from text, conversations and token files, in a resumable order, placed on a mesh.

A token is *counted* if it contributes to the loss. The tokenizer gets the documents in batches
called *jobs*, and a long text in several *fragments*.
"""

from jdml.text.batches import Batches
from jdml.text.contents import Document
from jdml.text.corpus import Corpus, read_corpus
from jdml.text.documents import Documents, read_documents
from jdml.text.encoded import EncodedDocuments, TokenizedDocuments, encode_documents
from jdml.text.packed import PackedBatches
from jdml.text.prepared import PreparedDocuments, open_prepared, prepare_documents
from jdml.text.show import describe_documents, show_documents
from jdml.text.summary import DataWarning, Summary
from jdml.text.windows import LongDocuments

__all__ = [
    # Conversations and documents
    "read_documents",
    "encode_documents",
    "PackedBatches",
    "show_documents",
    "prepare_documents",
    "open_prepared",
    # One stream of tokens
    "read_corpus",
    "Corpus",
    "Batches",
    # Not in the reference: types of arguments and results, errors, and what pages mention
    "Document",
    "Documents",
    "EncodedDocuments",
    "TokenizedDocuments",
    "PreparedDocuments",
    "describe_documents",
    "DataWarning",
    "Summary",
    "LongDocuments",
]
