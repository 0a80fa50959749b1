import "./report.css";

export default function Report() {
  return <h1>Report in version {import.meta.env.VITE_VERSION}</h1>;
}
