"""GPT-2 and Llama, from scratch or with the weights of Hugging Face."""
